"""What the tests of several folders share. No test imports from a test module."""
