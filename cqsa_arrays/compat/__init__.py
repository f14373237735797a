"""What keeps programs, pickles and stored jobs of earlier releases working. Nothing else knows their forms."""
