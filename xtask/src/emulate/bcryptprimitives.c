// Provides ProcessPrng, which Rust's standard library imports and Wine 8 lacks.

#include <windows.h>
#include <ntsecapi.h>

__declspec(dllexport) BOOL WINAPI ProcessPrng(PBYTE buffer, SIZE_T bytes) {
    return RtlGenRandom(buffer, (ULONG)bytes);
}
