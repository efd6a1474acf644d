"""Released import paths and methods that nothing else in the project uses."""
