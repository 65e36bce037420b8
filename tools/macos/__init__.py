"""An emulation of macOS, for testing on Linux."""
