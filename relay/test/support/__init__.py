"""Fakes, fixtures and models that tests share. There are no tests here."""
