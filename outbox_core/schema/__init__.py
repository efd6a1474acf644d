"""MongoDB's collections and indexes, and the steps that create them."""
