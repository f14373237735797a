"""Linear attention. docs/design/linear-attention.md explains its three passes."""
