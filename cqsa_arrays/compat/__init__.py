"""Released names of modules, functions and flags that have moved or retired. No lower folder imports them."""
