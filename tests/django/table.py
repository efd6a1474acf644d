"""The ways in which application code runs, and how it can end."""

WAYS = (
    "plain", "async", "async_step", "batch", "resumed", "periodic", "subscribed", "replaced", "chunks", "async_chunks",
    "member", "body", "periodic_replaced",
)  # fmt: skip
ENDINGS = {
    "succeeds": {},
    "fails": {},
    "retries": {"autoretry_for": (OSError,), "default_retry_delay": 0.1},
    "soft": {"soft_time_limit": 2},
    "hard": {"time_limit": 2},
    "terminated": {},
}
SCHEMAS = ("acme", "beta")
