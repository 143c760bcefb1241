# The documentation site: `make docs` builds it into target/site. Nothing is asked of a network, neither then nor by whoever
# reads it; it works from a folder, too.

site_name: distributed-consistent-cache
site_description: A bounded cache for Python in which the newest write wins, in the process or on Valkey and Redis servers
docs_dir: docs
site_dir: target/site
strict: true
hooks: [tools/docs_site.py]
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
not_in_nav: |
  /source/
nav:
  - Start: index.md
  - Tutorial: tutorial.md
  - How-to guides:
      - how-to/copies.md
      - how-to/size.md
      - how-to/grow.md
      - how-to/valkey.md
      - how-to/secure.md
      - how-to/debug-a-miss.md
      - how-to/test.md
      - how-to/migrate.md
      - Frameworks:
          - django.md
          - flask.md
          - fastapi.md
          - celery.md
          - dogpile.md
          - requests-cache.md
          - applications.md
  - Reference:
      - The package:
          - reference/index.md
          - reference/cache.md
          - reference/async-cache.md
          - reference/parts.md
          - reference/reports.md
          - reference/errors.md
          - reference/testing.md
          - reference/frameworks.md
      - computing.md
      - values.md
      - timestamps.md
      - asyncio.md
      - local.md
      - fleet.md
      - nodes.md
      - snapshots.md
      - signing.md
      - monitoring.md
      - compatibility.md
      - building.md
      - source/CHANGELOG.md
  - Explanations:
      - explanations/versions.md
      - explanations/convergence.md
      - explanations/near-cache.md
      - explanations/no-shared-memory.md
      - promises.md
      - memory.md
      - performance.md
      - reliability.md
      - fleet-rules.md
      - simulator.md
      - glossary.md
      - The map of the source: source/src/README.md
  - Comparison: comparison.md
theme:
  name: material
  font: false
  language: en
  features: [content.code.copy, navigation.footer, navigation.prune, navigation.tabs, navigation.top, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Light }
extra:
  generator: false
  # What a search needs where the page is opened as a file; the theme would take it from a network.
  polyfills: [assets/iframe-worker.js]
extra_css: [assets/site.css]
plugins:
  - search
  - offline
  - mkdocstrings:
      default_handler: python
      enable_inventory: false
      handlers:
        python:
          paths: [python]
          options:
            extensions: [tools/docs_types.py]
            docstring_style: null
            show_source: false
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            separate_signature: true
            signature_crossrefs: true
            heading_level: 2
            merge_init_into_class: true
            show_bases: false
            show_labels: false
            group_by_category: false
            members_order: source
            filters: ["!^_"]
markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - pymdownx.highlight: { pygments_lang_class: true }
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
