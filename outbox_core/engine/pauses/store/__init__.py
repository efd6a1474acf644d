"""The stored form of pauses, and the MongoDB commands that read and obey them."""
