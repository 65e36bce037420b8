"""The size of the dict, which approximates the memory that it takes, and the limit on that size."""
