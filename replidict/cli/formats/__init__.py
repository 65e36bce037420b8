"""The file formats that `import` reads. `detection` chooses among them."""
