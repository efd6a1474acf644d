"""Healthy work while servers go silent: they neither answer nor close their connections."""
