"""The effect store on MongoDB."""
