"""The PostgreSQL tables of calls and of `run_once`'s receipts."""
