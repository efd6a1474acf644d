"""Pure domain logic: standard library only, with no I/O, clock or logging."""
