"""The documents of effects, and the MongoDB commands that insert, find, claim and settle them.

An effect is a stored unit of work, such as a task's call. `protocols.py` documents the store's methods, and
`effects.py` assembles them into one class. The `*_codec.py` modules build documents, filters and updates without I/O.
"""
