"""Expression trees, of which scores and conditions are made."""
