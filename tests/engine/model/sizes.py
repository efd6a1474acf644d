"""Sizes and values for the tests of large calls."""

from secrets import token_hex

MIB = 1024 * 1024
BIG = token_hex(200_000)
