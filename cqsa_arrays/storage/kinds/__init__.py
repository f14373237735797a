"""One record for any array argument, with a subclass for each kind of array. ``describe`` lists the kinds."""
