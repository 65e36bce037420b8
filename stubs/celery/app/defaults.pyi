DEFAULTS: dict[str, object]
