"""Read the coordinates and labels in a file block by block, join those of parts, and compare them."""
