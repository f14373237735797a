"""Read the inputs and results of a check."""
