"""The board: a web dashboard that reads run folders and shows runs while they train."""
