"""What arrays say about themselves: names of dimensions, labels, units, and the conventions of other programs."""
