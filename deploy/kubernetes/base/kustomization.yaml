# Works with old and new versions of kustomize. Install one of the overlays, not this base.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - statefulset.yaml
  - service.yaml
  - disruption.yaml
  - network.yaml
