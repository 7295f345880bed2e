# The documentation site. `make docs` builds it into build/site.
site_name: z4
site_description: A distributed database for tasks
site_dir: build/site
strict: true
# Plain .html addresses also work when the site is opened from disk.
use_directory_urls: false
hooks: [docs/hooks.py]
exclude_docs: |
  hooks.py
  __pycache__/
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  # The site loads nothing from other hosts.
  font: false
  icon:
    logo: material/database-clock
  features:
    - content.code.copy
    - navigation.footer
    - navigation.indexes
    - navigation.sections
    - navigation.tabs
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light mode}
extra_css: [site.css]

markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

nav:
  - Get started:
      - index.md
      - install.md
      - quickstart.md
      - glossary.md
  - How-to guides:
      - how-to/index.md
      - The first week:
          - how-to/write-typed-tasks.md
          - how-to/run-a-worker.md
          - how-to/delay-move-and-cancel-tasks.md
          - how-to/handle-failures-and-retries.md
          - how-to/test-your-application.md
          - how-to/troubleshoot-tasks.md
      - Write an application:
          - how-to/reminder-recipes.md
          - how-to/run-many-tasks-quickly.md
          - how-to/schedule-recurring-tasks.md
          - how-to/deploy-task-code.md
          - how-to/choose-a-retention.md
      - Find and manage tasks:
          - how-to/query-tasks-with-sql.md
          - how-to/use-the-web-console.md
          - how-to/use-the-command-line.md
      - Use a framework or a client:
          - how-to/run-celery-on-z4.md
          - how-to/migrate-from-celery.md
          - how-to/run-airflow-on-z4.md
          - how-to/use-django.md
          - how-to/use-flask.md
          - how-to/connect-from-python.md
          - how-to/write-tasks-over-grpc.md
          - how-to/use-other-languages.md
          - how-to/use-the-key-value-store.md
      - Control how tasks run:
          - how-to/choose-keys-groups-limits-or-batches.md
          - how-to/prevent-duplicate-tasks.md
          - how-to/prioritize-and-limit-tasks.md
          - how-to/stop-hung-and-poison-tasks.md
          - how-to/create-tasks-in-a-transaction.md
          - how-to/resume-a-task.md
          - how-to/run-tasks-in-a-batch.md
      - Operate a cluster:
          - how-to/prepare-for-production.md
          - how-to/run-a-cluster.md
          - how-to/deploy-on-kubernetes.md
          - how-to/size-a-peer.md
          - how-to/monitor-a-cluster.md
          - how-to/upgrade-a-cluster.md
          - how-to/back-up-and-restore.md
          - how-to/run-a-standby.md
          - how-to/recover-from-failures.md
      - Protect data:
          - how-to/secure-a-cluster.md
          - how-to/encrypt-arguments.md
          - how-to/set-quotas.md
          - how-to/erase-deleted-data.md
      - Keep the history:
          - how-to/archive-tasks.md
          - how-to/query-several-clusters.md
  - Concepts:
      - concepts/how-z4-works.md
      - concepts/tasks.md
      - concepts/guarantees.md
      - concepts/performance.md
      - concepts/alternatives.md
  - Reference:
      - reference/index.md
      - Python:
          - reference/python.md
          - reference/typed-tasks.md
          - reference/values.md
          - reference/client.md
          - reference/workers.md
          - reference/testing.md
      - Tasks:
          - reference/task-options.md
          - reference/schedules.md
          - reference/attempts.md
          - reference/steps.md
      - Integrations:
          - reference/celery.md
          - reference/django.md
          - reference/webhooks.md
      - Other interfaces:
          - reference/cli.md
          - reference/z4t.md
          - reference/rpcs.md
          - reference/http-api.md
          - reference/keys.md
      - SQL:
          - reference/sql.md
          - reference/sql-tables.md
          - reference/sql-recipes.md
          - reference/sql-clients.md
          - reference/search.md
          - reference/explain.md
      - Diagnosis:
          - reference/errors.md
          - reference/diagnosis.md
          - reference/changes.md
      - Archives:
          - reference/archive.md
          - reference/query-engines.md
      - Operation:
          - reference/settings.md
          - reference/cluster.md
          - reference/recovery.md
          - reference/metrics.md
          - reference/limits.md
          - reference/platforms.md
          - reference/stability.md
      - Access control:
          - reference/security.md
          - reference/quotas.md
          - reference/audit-log.md
  - Internals:
      - Design:
          - concepts/architecture.md
          - concepts/decisions.md
          - concepts/storage.md
          - concepts/raft.md
          - The Raft library: project/raftcore.md
      - Evidence:
          - verification.md
          - benchmarks.md
      - Contribute:
          - project/contributing.md
          - project/tests.md
          - how-to/extend-z4.md
          - how-to/release-z4.md
  - Project:
      - project/changelog.md
      - project/security.md
