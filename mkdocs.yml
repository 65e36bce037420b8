# The documentation as a site, in `site/`: `make docs`. Nothing in it is loaded from elsewhere.
site_name: replidict
site_description: A Python dict that survives the loss of the machine it runs on.
use_directory_urls: false # so that the site can be read from the disk, too
strict: true
exclude_docs: |
  _griffe/
  _hooks/

theme:
  name: material
  logo: icon.svg
  favicon: icon.svg
  font: false # the reader's own fonts; others would be loaded from Google
  features:
    - content.code.copy
    - navigation.tabs
    - navigation.top
    - search.highlight
    - search.suggest
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: { icon: material/weather-sunny, name: Light }

extra_css: [extra.css]
hooks: [docs/_hooks/example_sources.py]

nav:
  - Home: index.md
  - Get started:
      - tutorial.md
      - setups.md
      - fastapi.md
      - examples.md
      - demo.md
      - coming-from.md
  - Use:
      - reading-and-writing.md
      - types.md
      - watching.md
      - queues.md
      - schedules.md
      - coordination.md
      - asyncio.md
      - Several processes: processes.md
      - Connect from another machine: connect.md
      - Codecs: codecs.md
      - busy-programs.md
      - errors.md
      - logging.md
      - testing.md
  - Integrate:
      - Integrations: integrations.md
      - Flask and cachelib: cachelib.md
      - Rate limits: rate-limits.md
      - FastMCP: fastmcp.md
      - Celery beat: celery.md
      - PostgreSQL and Patroni: patroni.md
      - http.md
  - Operate:
      - operations.md
      - upgrading.md
      - The command: command.md
      - Discovery: discovery.md
      - members.md
      - backup.md
      - security.md
      - options.md
      - Containers: containers.md
  - Reference:
      - replidict: reference/replidict.md
      - Errors: reference/errors.md
      - replidict.aio: reference/aio.md
      - replidict.testing: reference/testing.md
      - replidict.http: reference/http.md
      - replidict.contrib: reference/contrib.md
  - Understand:
      - limits.md
      - scale.md
      - How it works: design.md
      - Performance: performance.md
      - benchmarks.md
      - simulation.md
      - chaos-tests.md
      - glossary.md

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: [docs/_griffe/example_sections.py, docs/_griffe/internal_constructors.py]
            docstring_style: google
            docstring_options: { warn_unknown_params: true }
            heading_level: 2
            inherited_members: true
            members_order: source
            filters: ["!^_"]
            merge_init_into_class: true
            separate_signature: true
            show_bases: false # most are internal
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true
            show_symbol_type_toc: true

markdown_extensions:
  - admonition
  - attr_list
  - pymdownx.details
  - pymdownx.highlight
  - pymdownx.inlinehilite
  - pymdownx.snippets: { base_path: [.], check_paths: true }
  - pymdownx.superfences
  - tables
  - toc: { permalink: true }

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

extra:
  generator: false
