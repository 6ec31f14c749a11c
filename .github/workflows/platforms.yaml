# Checks the platforms that `make test-all` cannot provide.
name: platforms

on:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

env:
  MURMURA_NOTICES: "off"
  CPU_WHEELS: https://download.pytorch.org/whl/cpu

jobs:
  two-nodes:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {runner: macos-15, python: "3.11"}
          - {runner: ubuntu-24.04-arm, python: "3.11"}
          - {runner: ubuntu-24.04, python: "3.13"}
          - {runner: ubuntu-24.04, python: "3.14"}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Install as in the README
        run: |
          python -m pip install torch --index-url "$CPU_WHEELS"
          python -m pip install '.[huggingface]'
          murmura doctor --listen /ip4/127.0.0.1/tcp/0
      - name: Train, export and resume
        run: |
          python -m pip install pytest hypothesis
          python -m pytest --basetemp /tmp/smoke -k native tests/processes/test_smoke.py

  kind:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
      - name: Create a cluster with the image
        run: |
          kind create cluster --wait 5m
          docker build -f deploy/Dockerfile -t murmura:0.13.0 \
            --build-arg EXTRAS= --build-arg "PIP_EXTRA_INDEX_URL=$CPU_WHEELS" .
          kind load docker-image murmura:0.13.0
          kubectl create namespace murmura
          kubectl label namespace murmura pod-security.kubernetes.io/enforce=restricted
          kubectl config set-context --current --namespace murmura
      - name: Start a founder and two joiners
        run: |
          # The runner has fewer cores and less memory than three pods request.
          apply() {
            kubectl kustomize "deploy/kubernetes/overlays/$1" \
              | yq '(select(.kind == "StatefulSet") | .spec.template.spec.containers[0].resources.requests) = {"cpu": "250m", "memory": "2Gi"}' \
              | kubectl apply -f -
          }
          {
            printf 'name = "smoke"\nmode = "collective"\n'
            docker run --rm --entrypoint murmura murmura:0.13.0 config data '{stdlib}/json/*.py'
            printf '[model]\nlayers = 1\nwidth = 32\nheads = 2\ncontext = 32\n'
            printf '[training]\nbatch = 4\nsteps = 10000000\n'
          } > deploy/kubernetes/overlays/first/run.toml
          apply first
          kubectl rollout status statefulset/murmura-first --timeout 10m
          kubectl exec murmura-first-0 -- murmura invite > deploy/kubernetes/join/invite.txt
          apply cpu
          kubectl scale statefulset murmura --replicas 2
          kubectl rollout status statefulset/murmura --timeout 10m
      - name: Train, and resume after a pod is deleted
        run: |
          step() { kubectl exec murmura-0 -- murmura status --json | jq '.services.collective.step // 0'; }
          advance() { from=$(step); until (( $(step) > from )); do sleep 5; done; }
          advance
          kubectl delete pod murmura-0
          until kubectl wait --for condition=Ready pod/murmura-0; do sleep 5; done
          advance
      - if: failure()
        run: |
          kubectl describe pods
          kubectl logs --prefix --tail 200 --selector app.kubernetes.io/name=murmura
