"""The format of stored documents."""
