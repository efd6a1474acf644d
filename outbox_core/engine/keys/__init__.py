"""Run the effects of an ordering key one at a time, and merge the calls of a unique key into one task.

Start with `store/ordering_mongo.py` and `store/unique_mongo.py`. `staged.py` covers the calls that an application makes
in a transaction, and `named.py` those whose senders cannot compute the keys. `turns.py` covers the calls that
wait for a unique key instead of being merged.
"""
