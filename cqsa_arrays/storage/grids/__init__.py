"""Arrays as grids of cells: the patch around each cell is a row of an input."""
