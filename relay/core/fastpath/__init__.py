"""The lane: Python decides, compiled code repeats. Optional; without it every frame goes the long way.

===============  =======================================================================================================
``routes.py``    what is decided once for a name, and what the compiled code asks
``compiled.py``  the compiled functions, or None; ``check.py`` tells an operator which
``reading.c``    the loop over the frames of a read
``calls.c``      pulls and replies
``tells.c``      pushes and publications
``links.c``      pushes to and from other nodes
``batch.c``      what they send, joined for its receivers; ``keeping.c`` keeps it for a resume
``spread.c``     the loop of ``Hub.deliver``
``module.c``     where the slots of the core's classes are; ``lane.h`` lists them, and has the rules of all these files
===============  =======================================================================================================
"""
