"""The queries behind operators' views and changes of limits."""
