"""What a call asks of its open arrays: their names, labels and places, and how they match each other."""
