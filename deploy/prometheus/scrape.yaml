# A fragment of prometheus.yml: add it under `scrape_configs`, and alerts.yaml under `rule_files`.
scrape_configs:
  # Standalone machines: set `http_listen = "<address>:4002"`, or run Prometheus on the node's machine.
  - job_name: murmura
    static_configs:
      - targets: ["127.0.0.1:4002"]
  # The pods from deploy/kubernetes.
  - job_name: murmura-kubernetes
    kubernetes_sd_configs:
      - role: pod
    relabel_configs:
      - source_labels: [__meta_kubernetes_pod_label_app_kubernetes_io_name, __meta_kubernetes_pod_container_port_name]
        regex: murmura;http
        action: keep
      - source_labels: [__meta_kubernetes_pod_name]
        target_label: pod
