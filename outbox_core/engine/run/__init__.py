"""Turn a claim into jobs (the effects that this worker has claimed), and run each according to its kind of work.

Begin with `jobs.py`. `slice.py` shows the whole path from a claim to its stored outcomes in one thread.
"""
