"""The effects' documents, and the MongoDB commands that insert, find, claim and settle them."""
