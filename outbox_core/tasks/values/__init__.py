"""Encode, hash and restore the values and errors that calls and steps store."""
