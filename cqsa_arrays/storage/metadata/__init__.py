"""What arrays say about themselves: units, times, encodings, coordinates, and the conventions of other programs."""
