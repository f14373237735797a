"""An emulator of PTX: Python parses and assembles a kernel, and an interpreter in C runs it."""
