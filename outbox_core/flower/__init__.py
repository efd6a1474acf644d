"""The Outbox tab in Flower. It reads and changes the outbox only through the public API."""
