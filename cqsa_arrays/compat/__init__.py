"""Released names of modules, functions and flags that have moved or retired. No room below knows them."""
