"""Commands that run one after the other, or several at once, for as long as it takes."""
