"""The model of clients for a page: React's hooks in Chromium, under StrictMode.

The faults, the nodes and the search are those of the parent package. Here, a sequence mounts, changes and unmounts
components instead of calling the client, and the program's view is what those components have rendered.
"""
