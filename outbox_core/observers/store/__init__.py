"""The lifecycle stream, its consumers and their dead letters in MongoDB."""
