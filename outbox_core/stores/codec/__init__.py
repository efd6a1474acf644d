"""The format of stored documents, shared by the MongoDB and in-memory stores."""
