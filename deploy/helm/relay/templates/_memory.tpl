{{/* The number of bytes in a Kubernetes quantity, such as 512Mi, 1.5G or 1e9. */}}
{{- define "relay.bytes" -}}
{{- $factors := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $text := toString . -}}
{{- $number := regexFind "^[0-9.]+([eE][-+]?[0-9]+)?" $text -}}
{{- $unit := trimPrefix $number $text -}}
{{- if not (and $number (hasKey $factors $unit)) -}}
  {{- fail (printf "resources.requests.memory: expected a quantity such as 512Mi, not %s" $text) -}}
{{- end -}}
{{- mulf (float64 $number) (get $factors $unit) | int64 -}}
{{- end -}}

{{/*
A quarter of the memory request, or nothing if relay finds the pod's memory by itself. It can see a limit, but not a
request, and would take a quarter of the host.
*/}}
{{- define "relay.memoryBudget" -}}
{{- $resources := .Values.resources | default dict -}}
{{- $request := get ($resources.requests | default dict) "memory" -}}
{{- if and $request (not (get ($resources.limits | default dict) "memory")) -}}
  {{- with div (include "relay.bytes" $request) 4 }}{{ . }}{{ end -}}
{{- end -}}
{{- end -}}
