"""What reports the figures: the saved results, the terminal, the page and its picture."""
