"""Pictures of covers, masks, plans and timelines. The extra ``plot`` installs Matplotlib."""
