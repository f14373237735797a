"""The float64 reference of attention, and how far rounding may move its results."""
