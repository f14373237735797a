"""Open the inputs of a call, and adapt how they are read."""
