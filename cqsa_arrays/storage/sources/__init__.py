"""What every open input is, and the sources that convert or wrap another."""
