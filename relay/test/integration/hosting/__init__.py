"""Tests of the node as a host for the application's code."""
