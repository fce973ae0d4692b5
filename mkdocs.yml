# The manual as a site: `make site` serves it, and `make check` builds it. It loads nothing from another host.
site_name: Tiering
site_dir: build/site
dev_addr: 127.0.0.1:8000
strict: true
hooks: [infra/site/pages.py, infra/site/reference.py]  # they also derive the navigation from docs/README.md
watch: [CHANGELOG.md, CONTRIBUTING.md]

validation:
  absolute_links: warn
  anchors: warn
  unrecognized_links: warn

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.indexes, navigation.prune, search.highlight]
extra_css: [wide.css]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - sane_lists
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # the anchors of GitHub

plugins:
  - search:
      separator: '[\s\-.,:/()`]+'
  - mkdocstrings:
      handlers:
        python:
          options:
            allow_inspection: false
            docstring_section_style: list
            filters: public
            members_order: source
            show_if_no_docstring: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
