"""The WAMP meta API, through which clients inspect a realm's sessions, subscriptions and registrations.

meta_api       the meta procedures, such as ``wamp.session.list``
meta_events    the meta events, such as ``wamp.session.on_join``
meta_objects   converts relay's objects to their WAMP representations
"""
