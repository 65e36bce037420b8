"""Converts the values of a view with `type=` to plain data and back, and checks that nothing is lost on the way."""
