"""Compare chosen rows of a result with the float64 reference."""
