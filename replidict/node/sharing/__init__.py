"""`share=True`: the node process, and how a program starts it and attaches to it."""
