"""Lets the application decide over HTTP about subscriptions, publications, calls and expiring sessions."""
