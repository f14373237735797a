"""Proves that pairs cannot matter, and hides them with an ordinary mask. See docs/design/skipping.md."""
