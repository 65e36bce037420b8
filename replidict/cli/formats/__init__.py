"""The file formats that `import` reads. `detection` chooses among them.

A group that is repeated possessively must be atomic: write `(?>...)*+`, never `(?:...)*+`. Before Python 3.11.5, the
latter keeps the text that its last, failed repetition has consumed.
"""
