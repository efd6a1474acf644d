"""The documents of effects, and the MongoDB commands that insert, find, claim and settle them.

An effect is a stored unit of work, such as a task's call. `store.py` has the handles, and `effects.py` assembles the
methods for effects into one class. The `*_codec.py` modules build documents, filters and updates without I/O.
"""
