"""The effect store on MongoDB. `stores.effects` holds the part that it shares with the in-memory store."""
