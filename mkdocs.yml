# The documentation site. `make docs` builds it into target/site. Building and reading it need no network.

site_name: distributed-consistent-cache
site_description: "A Python cache with a Rust core, in-process or on Redis and Valkey: memoization, client-side caching, invalidation and replication"
docs_dir: docs
site_dir: target/site
strict: true
hooks: [tools/docs_site.py]
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
# mkdocs leaves out every name with a leading dot, but a page links to the security policy in this folder.
exclude_docs: |
  !/source/.github/
not_in_nav: |
  /source/
nav:
  - Start:
      - Overview: index.md
      - installation.md
      - quickstart.md
      - architecture.md
      - requirements.md
      - case-study.md
      - performance.md
      - comparison.md
      - guarantees.md
  - Guides:
      - values.md
      - timestamps.md
      - nodes.md
      - memoize.md
      - invalidation.md
      - locks.md
      - near-cache.md
      - transactions.md
      - asyncio.md
      - snapshots.md
      - unit-tests.md
      - Frameworks:
          - frameworks.md
          - django.md
          - flask.md
          - fastapi.md
          - celery.md
          - migrate.md
  - Operation:
      - deployment.md
      - servers.md
      - fleet.md
      - production.md
      - failures.md
      - sizing.md
      - security.md
      - monitoring.md
      - troubleshooting.md
      - compatibility.md
      - source/CHANGELOG.md
  - Reference:
      - API:
          - reference/index.md
          - reference/cache.md
          - reference/cache-entries.md
          - reference/cache-memoize.md
          - reference/cache-nodes.md
          - reference/cache-monitor.md
          - reference/async-cache.md
          - reference/nodes.md
          - reference/parts.md
          - reference/reports.md
          - reference/errors.md
          - reference/testing.md
          - reference/frameworks.md
      - Behaviour:
          - reference/computing.md
          - reference/transactions.md
          - reference/backends.md
          - reference/runtime.md
          - reference/local.md
          - reference/server-failures.md
          - reference/patches.md
      - reference/options.md
      - reference/commands.md
      - reference/equivalents.md
      - reference/limits.md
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
  # Search needs this on file:// pages. The theme would otherwise load it from a CDN.
  polyfills: [assets/iframe-worker.js]
extra_css: [assets/site.css]
plugins:
  - search
  - offline
markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - pymdownx.highlight: { pygments_lang_class: true }
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
