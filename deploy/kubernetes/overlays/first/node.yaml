# Starts the run, or resumes it from its volume. It announces a DNS name, so that the invite survives a new pod address.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: murmura
spec:
  replicas: 1
  template:
    spec:
      containers:
        - name: murmura
          env:
            - name: MURMURA_RUN
              value: /etc/murmura/run.toml
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: MURMURA_ANNOUNCE
              value: /dns4/murmura-first-0.murmura-first.$(NAMESPACE).svc.cluster.local/tcp/4001
          volumeMounts:
            - name: run
              mountPath: /etc/murmura
              readOnly: true
      volumes:
        - name: run
          configMap:
            name: murmura-run
