"""The gradients of attention, and its column sums; see docs/design/backward.md."""
