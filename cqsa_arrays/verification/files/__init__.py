"""What an output file says about its inputs and its origin, and whether that still holds."""
