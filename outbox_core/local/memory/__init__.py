"""An in-memory stand-in for the parts of MongoDB and its driver that the MongoDB store uses."""
