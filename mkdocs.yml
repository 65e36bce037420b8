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
hooks: [docs/_hooks/example_sources.py, docs/_hooks/generated_sections.py]

nav:
  - Home: index.md
  - Get started:
      - tutorial.md
      - guarantees.md
      - guides/setups.md
      - guides/fastapi.md
      - guides/examples.md
      - guides/coming-from.md
  - Guides:
      - guides/reading-and-writing.md
      - guides/types.md
      - Counters: guides/counters.md
      - guides/watching.md
      - guides/queues.md
      - guides/schedules.md
      - guides/coordination.md
      - guides/quotas.md
      - guides/asyncio.md
      - Several processes: guides/processes.md
      - guides/connect.md
      - guides/codecs.md
      - guides/errors.md
      - guides/performance.md
      - guides/testing.md
  - Integrations:
      - guides/integrations.md
      - Celery: guides/celery.md
      - guides/django.md
      - guides/cachelib.md
      - Rate limits: guides/rate-limits.md
      - guides/fastmcp.md
      - guides/apscheduler.md
      - PostgreSQL and Patroni: guides/patroni.md
  - Operations:
      - operations/members.md
      - operations/growing.md
      - operations/security.md
      - operations/backup.md
      - operations/runbook.md
      - operations/alerts.md
      - operations/upgrading.md
      - operations/containers.md
      - operations/logging.md
  - Reference:
      - reference/api/replidict.md
      - reference/api/errors.md
      - reference/api/aio.md
      - reference/api/testing.md
      - reference/api/http.md
      - reference/api/contrib.md
      - reference/command.md
      - reference/command-options.md
      - reference/http.md
      - reference/options.md
      - reference/limits.md
      - reference/stability.md
      - reference/benchmarks.md
      - reference/glossary.md
  - How it works:
      - internals/design.md
      - internals/raft.md
      - internals/simulation.md
      - internals/chaos-tests.md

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
