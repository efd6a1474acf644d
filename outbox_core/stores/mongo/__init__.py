"""MongoDB implementations of the ports. All queries and driver calls are in this package."""
