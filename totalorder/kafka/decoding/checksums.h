/* CRC-32 and CRC-32C of data[at:end] for the compiled kernel. A library call for each record would cost more. */

#include <stdint.h>
#include <string.h>
#ifdef __x86_64__
#include <wmmintrin.h>
#endif

/* Table k holds the contribution of a byte that k more bytes follow. */
typedef uint32_t CrcTables[16][256];
static CrcTables crc32_tables, crc32c_tables;

static void fill_tables(CrcTables tables, uint32_t polynomial) {
    for (int byte = 0; byte < 256; byte++) {
        uint32_t crc = byte;
        for (int table = 0; table < 16; table++) {
            for (int bit = 0; bit < 8; bit++)
                crc = (crc >> 1) ^ (polynomial * (crc & 1));
            tables[table][byte] = crc;
        }
    }
}

__attribute__((constructor)) static void fill_all_tables(void) {
    fill_tables(crc32_tables, 0xEDB88320);
    fill_tables(crc32c_tables, 0x82F63B78);
}

static uint32_t update_by_tables(CrcTables tables, uint32_t crc, const uint8_t *data, int64_t at, int64_t end) {
    for (; at + 16 <= end; at += 16) {
        uint32_t mixed = 0;
#pragma GCC unroll 12
        for (int lane = 4; lane < 16; lane++)
            mixed ^= tables[15 - lane][data[at + lane]];
#pragma GCC unroll 4
        for (int lane = 0; lane < 4; lane++)
            mixed ^= tables[15 - lane][(data[at + lane] ^ (crc >> 8 * lane)) & 255];
        crc = mixed;
    }
    for (; at + 4 <= end; at += 4) {
        uint32_t mixed = 0;
#pragma GCC unroll 4
        for (int lane = 0; lane < 4; lane++)
            mixed ^= tables[3 - lane][(data[at + lane] ^ (crc >> 8 * lane)) & 255];
        crc = mixed;
    }
    for (; at < end; at++)
        crc = (crc >> 8) ^ tables[0][(crc ^ data[at]) & 255];
    return crc;
}

#ifdef __x86_64__
__attribute__((target("sse4.2")))
static uint32_t update_by_instruction(uint32_t crc, const uint8_t *data, int64_t words) {
    for (int64_t number = 0; number < words; number++) {
        uint64_t word;
        memcpy(&word, data + 8 * number, 8);
        crc = (uint32_t)__builtin_ia32_crc32di(crc, word);
    }
    return crc;
}

/* Returns the CRC-32 state after one or more blocks of 16 bytes. Multiplying a block's halves by x^160 and x^96, modulo
   the polynomial, moves it onto the next block without changing the CRC. The tables then need only the last one. */
__attribute__((target("pclmul")))
static uint32_t start_by_folding(const uint8_t *data, int64_t blocks) {
    const __m128i powers = _mm_set_epi64x(0x0CCAA009E, 0x1751997D0);
    __m128i folded = _mm_loadu_si128((const __m128i *)data) ^ _mm_cvtsi32_si128(-1);
    for (int64_t number = 1; number < blocks; number++) {
        __m128i moved = _mm_clmulepi64_si128(folded, powers, 0x00) ^ _mm_clmulepi64_si128(folded, powers, 0x11);
        folded = moved ^ _mm_loadu_si128((const __m128i *)(data + 16 * number));
    }
    return update_by_tables(crc32_tables, 0, (const uint8_t *)&folded, 0, 16);
}
#endif

static int64_t checksum_crc32(const uint8_t *data, int64_t at, int64_t end) {
    uint32_t crc = 0xFFFFFFFF;
#ifdef __x86_64__
    int64_t blocks = (end - at) / 16;
    if (blocks > 1 && __builtin_cpu_supports("pclmul")) {
        crc = start_by_folding(data + at, blocks);
        at += 16 * blocks;
    }
#endif
    return ~update_by_tables(crc32_tables, crc, data, at, end);
}

static int64_t checksum_crc32c(const uint8_t *data, int64_t at, int64_t end) {
    uint32_t crc = 0xFFFFFFFF;
#ifdef __x86_64__
    if (__builtin_cpu_supports("sse4.2")) {
        int64_t words = (end - at) / 8;
        crc = update_by_instruction(crc, data + at, words);
        at += 8 * words;
    }
#endif
    return ~update_by_tables(crc32c_tables, crc, data, at, end);
}
