"""The Celery tasks that drain events and run effects."""

from tasks.app import registered

drain_tenant = registered["drain_tenant"]
run_turn = registered["run_turn"]
run_slice = registered["run_slice"]
