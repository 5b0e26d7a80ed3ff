"""A page to look at runs while they train: one web process that reads run folders."""
