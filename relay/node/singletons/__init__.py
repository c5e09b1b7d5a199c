"""Runs the plugins' ``@singleton`` methods, each in the process that wins its election.

=========  ================================================================
service    finds the methods, and starts and stops them with the node
task       one method's life: campaign, run, restart; and its state
elections  the strict election, in the key-value store, and the light one
=========  ================================================================
"""
